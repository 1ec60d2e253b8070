"""The commands of `trimaran`: a file for each."""
