"""Restores the attributes that training changes although no state_dict() declares them."""
