"""Earlier releases, taken from git history, against the working tree."""
