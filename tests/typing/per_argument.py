"""What "Typing `per`" in docs/reference/types.md says about strict pyright. This file is never executed."""

# pyright: strict, reportUnnecessaryTypeIgnoreComment=true

from redlock import Redlock

dlm = Redlock.from_url("memory://")


def by_order(order_id: int) -> int:
    return order_id


dlm.mutex("order", per=by_order)
dlm.mutex("order", per=lambda order_id: order_id)  # pyright: ignore[reportUnknownLambdaType, reportUnknownArgumentType]
