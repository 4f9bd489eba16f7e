"""`holdfast bench script`: what protection and failures cost the user's own job."""
