"""The channels of `[alerts]`, by which alerts reach operators."""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final, Protocol

from msgspec.structs import replace

from muster.health.alerts.command import AlertCommand
from muster.health.alerts.declined import Declined
from muster.health.alerts.email import AllRefused, Email, PartlyRefused
from muster.health.alerts.webhook import HttpAddress, Webhook
from muster_protocol.errors import LocalError
from muster_protocol.health.alert_policy import COMMAND, EMAIL, Sent
from muster_protocol.health.problems import shortened

if TYPE_CHECKING:
    from muster.base.config.schema import AlertsSection
    from muster.base.world import Clock, World
    from muster_protocol.health.problems import Message

HINTS: Final = (
    ("certificate", "name the authority of its certificate in alerts.ca_file"),
    ("status 401", "check alerts.webhook_token_file"),
    ("status 403", "check alerts.webhook_token_file"),
    ("status 535", "check alerts.smtp_user and alerts.smtp_password_file"),
    ("Permission denied", "let the user of musterd read it"),
    ("STARTTLS", "set alerts.smtp_security to tls or none"),
    ("WRONG_VERSION_NUMBER", "the server does not speak TLS: use http://, or smtp_security"),
)
"""The fix for a failure, by a part of its reason."""


LATER: Final = "the server may take it later: alerts are sent to them again after 10 minutes"


class Channel(Protocol):
    """A channel for alerts. `timeout_s`: the timeout for one message."""

    timeout_s: float

    async def send(self, message: Message) -> PartlyRefused | None:
        """Send a message. Returns which receivers were refused, if others have it. Errors: OSError
        with one line for an operator. It may be cancelled."""


def channels_of(settings: AlertsSection, world: World) -> dict[str, Channel]:
    """The configured channels, by name: command, webhook and email."""
    channels: dict[str, Channel] = {}
    if settings.command:
        channels[COMMAND] = AlertCommand(settings.command, clock=world.clock)
    if settings.webhook:
        address = HttpAddress(
            settings.webhook,
            offload=world.offload,
            token_file=settings.webhook_token_file,
            ca_file=settings.ca_file,
        )
        channels["webhook"] = Webhook(address, settings.webhook_form)
    if settings.email_to:
        channels[EMAIL] = Email(settings, offload=world.offload)
    return channels


def receivers_channel(
    receivers: Sequence[str], settings: AlertsSection, world: World
) -> tuple[str, Channel]:
    """The channel to the receivers of a program, with its name."""
    program_settings = replace(settings, email_to=tuple(receivers))
    return f"{EMAIL}:{','.join(receivers)}", Email(program_settings, offload=world.offload)


async def deliver(
    name: str, channel: Channel, message: Message, *, clock: Clock, timeout_s: float | None = None
) -> Sent:
    """Send a message, and return the result. `timeout_s`: the timeout; None for the channel's
    own."""
    timeout_s = channel.timeout_s if timeout_s is None else timeout_s
    reason = f"it took longer than {timeout_s:.0f} s"
    fix_receivers = "correct or remove them in alerts.email_to"
    if name != EMAIL:
        fix_receivers = "declare the program anew, with the right --email-to: muster run --replace"
    with clock.move_on_after(timeout_s):
        try:
            refused, later = await _send_or_shorten(channel, message) or ("", ())
            hint = LATER if later else fix_receivers
            return Sent(name, "", hint if refused else "", refused, tuple(later))
        except AllRefused as error:
            return Sent(name, str(error), fix_receivers, str(error))
        except (OSError, LocalError) as error:
            reason = " ".join(str(error).split())
    return Sent(name, reason, hint_of(name, reason))


async def _send_or_shorten(channel: Channel, message: Message) -> PartlyRefused | None:
    """A message that is refused would be refused again, and hold up all later news."""
    *longer, shortest = message, *shortened(message)
    for attempt in longer:
        with contextlib.suppress(Declined):
            return await channel.send(attempt)
    return await channel.send(shortest)


def hint_of(name: str, reason: str) -> str:
    """The fix for this failure, in one line."""
    for fragment, hint in HINTS:
        if fragment in reason:
            return hint
    kind = name.partition(":")[0]
    setting = {EMAIL: "smtp", "ping": "ping_url"}.get(kind, kind)
    return f"check alerts.{setting}, then: muster alerts test"
