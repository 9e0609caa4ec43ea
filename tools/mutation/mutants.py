"""Random samples of the mutants that cosmic-ray's operators make of the function bodies in ``src/``."""

import ast
import bisect
import functools
import itertools
import random
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass

from cosmic_ray.ast import ast_nodes, get_ast
from cosmic_ray.mutating import mutate_code
from cosmic_ray.operators.provider import OperatorProvider

_ARITHMETIC = "Add_Sub Sub_Add Mul_Div Div_Mul FloorDiv_Mul Mod_FloorDiv Pow_Mul LShift_RShift RShift_LShift"
_BITWISE = "BitOr_BitAnd BitAnd_BitOr BitXor_BitOr"
_NEGATIONS = "Eq_NotEq NotEq_Eq Is_IsNot IsNot_Is Lt_GtE LtE_Gt Gt_LtE GtE_Lt"
_BOUNDARIES = "Lt_LtE LtE_Lt Gt_GtE GtE_Gt"
OPERATORS = (
    *(f"ReplaceBinaryOperator_{pair}" for pair in f"{_ARITHMETIC} {_BITWISE}".split()),
    *(f"ReplaceComparisonOperator_{pair}" for pair in f"{_NEGATIONS} {_BOUNDARIES}".split()),
    "ReplaceUnaryOperator_Delete_Not",
    "ReplaceUnaryOperator_Delete_USub",
    "AddNot",
    "ReplaceTrueWithFalse",
    "ReplaceFalseWithTrue",
    "ReplaceAndWithOr",
    "ReplaceOrWithAnd",
    "ReplaceBreakWithContinue",
    "ReplaceContinueWithBreak",
    "ExceptionReplacer",
    "NumberReplacer",
    "ZeroIterationForLoop",
)
"""The other operators replace an operator by an unrelated one. Such mutants would outnumber these, and most of them
raise TypeError, so they would measure execution instead of assertions."""


@dataclass(frozen=True)
class Mutant:
    """One changed line of the file ``path`` in ``src/holdfast``. ``source`` is the whole changed file."""

    path: str
    line: int
    original: str
    replacement: str
    source: str


def draw(sources: Mapping[str, str], lines: Mapping[str, Collection[int]], seed: int) -> Iterator[Mutant]:
    """Yield all mutants of the given lines of each file, in a uniformly random order that the seed determines."""
    paths = sorted(lines)
    places = [[place for place in _list_places(sources[path]) if place[0] in lines[path]] for path in paths]
    starts = [0, *itertools.accumulate(map(len, places))]
    for number in random.Random(seed).sample(range(starts[-1]), starts[-1]):
        index = bisect.bisect(starts, number) - 1
        line, operator, occurrence = places[index][number - starts[index]]
        source = sources[paths[index]]
        mutated = mutate_code(source, OperatorProvider()[operator](), occurrence)
        if mutated != source and _is_valid(mutated):
            original = source.splitlines()[line - 1].strip()
            replacement = mutated.splitlines()[line - 1].strip()
            # The replaced exception must exist, or each exception that reaches the clause would become a NameError.
            mutated += "\nclass CosmicRayTestingException(Exception): ...\n"
            yield Mutant(paths[index], line, original, replacement, mutated)


@functools.cache
def _list_places(source: str) -> list[tuple[int, str, int]]:
    """Return the line, the operator and the number of its occurrence for each mutation in a function's body."""
    lines = _list_body_lines(source)
    nodes = [node for node in ast_nodes(get_ast(source)) if node.type not in ("name", "string", "newline")]
    places = []
    for name in OPERATORS:
        operator = OperatorProvider()[name]()
        positions = [position for node in nodes for position in operator.mutation_positions(node)]
        places += [(start[0], name, number) for number, (start, _) in enumerate(positions) if start[0] in lines]
    return places


def _list_body_lines(source: str) -> set[int]:
    """Return the lines of function bodies. The others run on import, so coverage cannot tell which tests need them."""
    lines: set[int] = set()
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            lines.update(range(node.body[0].lineno, (node.end_lineno or 0) + 1))
    return lines


def _is_valid(source: str) -> bool:
    try:
        compile(source, "<mutant>", "exec", dont_inherit=True)
    except SyntaxError:
        return False
    return True


def list_statement_lines(source: str, line: int) -> range:
    """Return the lines whose execution means that ``line`` is reached.

    They are those of its statement, without any body: a line that has only a constant or an operator causes no event.
    The clause ``except`` is only reached if its body is.
    """
    lines = range(line, line + 1)
    for node in ast.walk(ast.parse(source)):  # inner nodes come later
        if isinstance(node, ast.stmt | ast.ExceptHandler) and node.lineno <= line <= (node.end_lineno or 0):
            body = getattr(node, "body", None)
            if isinstance(node, ast.ExceptHandler):
                lines = range(node.body[0].lineno, (node.end_lineno or 0) + 1)
            elif isinstance(node, ast.Match):
                lines = range(line, line + 1)
            else:
                lines = range(node.lineno, body[0].lineno if body else (node.end_lineno or 0) + 1)
    return lines
