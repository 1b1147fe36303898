"""An order workflow: reserve the item, charge, ship. If a step finally fails, all are undone.

    muster run orders.py
    muster call orders/17 place item=tea price=12
    muster call orders/18 place item=piano price=9000    # waits up to two days for approval
    muster call orders/18 approve
    muster state show orders/18 --steps

An order continues after the death of its host. Replace `stock`, `payment` and `parcel` with your
own services. They all get the same idempotency key for one order.
"""

import msgspec

import muster

LIMIT = 500.0
"""Orders above this price need a person's approval."""

APPROVAL_S = 2 * 86_400.0

BACKOFF = muster.Backoff(first_s=1.0, max_s=3_600.0)


async def stock(key: str, item: str) -> None:
    """Set what is reserved for this key. "" releases it."""
    print(f"stock: {item or 'nothing'} is reserved for {key}")


async def payment(key: str, amount: float) -> None:
    """Set the total that is charged for this key. 0 refunds it."""
    print(f"payment: {amount} is charged for {key}")


async def parcel(key: str, item: str) -> None:
    """Ship this item for this key. "" recalls the parcel."""
    print(f"parcel: {item or 'nothing'} is sent for {key}")


class Order(msgspec.Struct):
    item: str = ""
    price: float = 0.0
    status: str = "new"


class Orders(muster.Agent):
    keyed = True
    state: Order

    @muster.action
    def place(self, item: str, price: float) -> None:
        if self.state.status != "new":
            raise muster.Refused("placed", f"this order is {self.state.status}")
        self.state = Order(item, price, "waiting")
        if price > LIMIT:
            self.plan(APPROVAL_S, Orders.expire)
        else:
            self.approve()

    @muster.action
    def approve(self) -> None:
        if self.state.status != "waiting":
            raise muster.Refused("not-waiting", f"this order is {self.state.status}")
        self.state.status = "accepted"
        muster.cancel(self, Orders.expire)
        self.plan(0.0, Orders.reserve)

    @muster.action
    def expire(self) -> None:
        if self.state.status == "waiting":
            self.state.status = "cancelled: nobody has approved it"

    @muster.action(retries=10, backoff=BACKOFF)
    async def reserve(self) -> None:
        await stock(self.current.call_id, self.state.item)

    @muster.action(retries=10, backoff=BACKOFF)
    async def charge(self) -> None:
        await payment(self.current.call_id, self.state.price)

    @muster.action(retries=10, backoff=BACKOFF)
    async def ship(self) -> str:
        await parcel(self.current.call_id, self.state.item)
        return "shipped"

    @muster.action
    async def undo(self, error: str) -> str:
        """Undo all steps, including the failed one: it may have taken effect."""
        await parcel(self.current.call_id, "")
        await payment(self.current.call_id, 0.0)
        await stock(self.current.call_id, "")
        return f"cancelled: {error}"

    @muster.action
    def end(self, status: str) -> None:
        self.state.status = status

    outcomes = {reserve: charge, charge: ship, ship: end, undo: end}
    failures = {reserve: undo, charge: undo, ship: undo}
