"""Makes a script's setup safe to run again. It starts before the script imports torch, so it uses no other library."""
