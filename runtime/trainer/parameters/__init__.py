"""How one parameter and its optimizer state appear on a rank: as a placeholder, a slice or a view."""
