"""The versions of other libraries that Holdfast supports, and the private names that it uses in them."""
