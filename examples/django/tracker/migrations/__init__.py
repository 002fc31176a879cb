"""The migrations. All but 0002_shard come from makemigrations."""
