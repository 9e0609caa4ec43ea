"""``python -m holdfast.cli``."""

from holdfast.cli import main
from holdfast.cli.output import get_command_name

main(prog_name=get_command_name())
