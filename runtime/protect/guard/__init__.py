"""What a script's own loop does about non-finite state and skipped updates."""
