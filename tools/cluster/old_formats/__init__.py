"""Reading the data of releases before 1.9. Each stored format has a file of its own."""
