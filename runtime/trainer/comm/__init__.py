"""Communication between ranks: persistent TCP connections, and a group per generation that uses them."""
