"""Addresses, gRPC channels, the protobuf codec and TLS."""
