"""Small building blocks whose only dependencies within Aspen are its errors and limits."""
