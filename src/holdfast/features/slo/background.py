"""The schedule, the checks and the results of game days."""

from holdfast.agent.assembly import BackgroundAssembly
from holdfast.cluster.status import load_status_parts
from holdfast.features.slo.service import GameDayService, build_route
from holdfast.postgres.inventory import list_unlogged_relations


def install(process: BackgroundAssembly) -> None:
    load_status_parts()  # now, because the installed files may have changed by the time of a game day
    context = process.context

    async def list_unlogged_tables() -> list[str]:
        return await list_unlogged_relations(context.instance.build_superuser_conninfo())

    game_days = GameDayService(context, context.call, list_unlogged_tables, lambda: context.state.cluster_state)
    process.services.append(game_days.run)
    process.routes.append(build_route(game_days))
