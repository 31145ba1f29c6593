"""A node's database as a whole: replacing it, downloading another node's, and saving the old files.

Snapshots, merges and repairs all use these files. Nothing here knows a node's phase."""
