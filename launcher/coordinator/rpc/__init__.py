"""The coordinator's streams and elections, and the gRPC service that carries them."""
