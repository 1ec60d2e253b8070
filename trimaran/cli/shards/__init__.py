"""`trimaran shards` and `trimaran cluster drain`: show the shards, and change them."""
