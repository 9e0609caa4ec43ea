"""Operator actions that change PostgreSQL's configuration."""

from dataclasses import dataclass

import psycopg

from holdfast.cluster.cluster_config import change_config, read_config
from holdfast.cluster.restart import restart_rolling
from holdfast.core.model.errors import HoldfastError
from holdfast_lab.drill.errors import FaultInjectionError
from holdfast_lab.drill.scenario import DrillAction, DrillContext


@dataclass(frozen=True, slots=True)
class ChangeParameter(DrillAction):
    """Equivalent of `holdfast config set` and `holdfast restart --rolling`. Any client error fails the drill."""

    name: str
    value: str

    @property
    def description(self) -> str:
        return f"holdfast config set {self.name}={self.value}, then holdfast restart --rolling"

    async def perform(self, context: DrillContext) -> None:
        cluster = context.host_cluster
        errors_before = context.count_client_errors()
        try:
            base = await read_config(cluster)
            await change_config(cluster, base, {**base.config.parameters, self.name: self.value}, base.config.hba)
            steps = await restart_rolling(cluster, context.report_progress)
        except HoldfastError as error:
            raise FaultInjectionError(str(error)) from error
        context.record_evidence("; ".join(map(str, steps)))
        if errors := context.count_client_errors() - errors_before:
            context.record_problem(f"clients saw {errors} errors while {self.name} was changed to {self.value}")

    async def verify(self, context: DrillContext) -> str:
        for node in context.cluster.nodes:
            try:
                async with await psycopg.AsyncConnection.connect(await context.cluster.reader_dsn(node)) as connection:
                    row = await (await connection.execute("SELECT current_setting(%s)", (self.name,))).fetchone()
            except psycopg.Error as error:
                raise FaultInjectionError(f"could not read {self.name} on {node}: {error}") from error
            if row != (self.value,):
                context.record_problem(f"{node} does not run with {self.name} = {self.value}")
        return f"{self.name} was read on every node"
