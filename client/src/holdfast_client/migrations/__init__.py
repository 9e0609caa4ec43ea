"""Lock timeouts and retries for the migrations of Django and Alembic. The package is a Django application."""
