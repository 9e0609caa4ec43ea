"""Validation of JSON request bodies."""

from pydantic import BaseModel, ValidationError
from starlette.exceptions import HTTPException
from starlette.requests import Request


async def parse_body[Model: BaseModel](request: Request, model: type[Model]) -> Model:
    """Return the body as an instance of `model`, or raise HTTP 400 with the name of the first invalid field."""
    try:
        return model.model_validate_json(await request.body())
    except ValidationError as error:
        field = next(iter(error.errors()[0]["loc"]), "body")
        raise HTTPException(400, f"invalid_{field}") from None
