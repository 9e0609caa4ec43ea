"""Extensions of ``manage.py``."""
