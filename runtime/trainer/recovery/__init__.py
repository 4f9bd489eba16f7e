"""Recovery that is specific to the Trainer: restoring stages, migrating layers and inexact recovery."""
