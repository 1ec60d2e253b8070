"""Changes of the shards: planning them, and the controller that carries them out."""
