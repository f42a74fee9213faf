"""Views, and the changes to their variants."""
