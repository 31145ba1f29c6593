"""Other servers: the S3 client, what the mirror stores, and the rules for webhooks. Private."""
