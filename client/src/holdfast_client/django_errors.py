"""Django middleware for the library's errors, which Django would turn into 500 before other middleware sees them."""

from typing import Any

from django.http import HttpResponse
from django.utils.deprecation import MiddlewareMixin

from holdfast_client.http import problem_for


class ErrorMiddleware(MiddlewareMixin):  # type: ignore[misc]
    """An entry for the MIDDLEWARE setting, used together with the ASGI or WSGI middleware."""

    def process_exception(self, request: Any, error: Exception) -> Any:
        problem = problem_for(error)
        return problem and HttpResponse(problem.body, status=problem.status, headers=dict(problem.headers))
