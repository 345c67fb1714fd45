"""Its presence gives processes with torchvision fork servers of their own."""
