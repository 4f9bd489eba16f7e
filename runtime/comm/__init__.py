"""Communication between ranks: connections that last, and groups of one generation over them."""
