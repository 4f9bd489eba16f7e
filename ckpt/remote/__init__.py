"""Object storage (`s3://`, `gs://`) behind a small interface. fsspec is imported only when a URL is used."""
