"""W3C trace context, by the examples of its test suite, and beside OpenTelemetry's parser."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from opentelemetry import trace
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

from muster_protocol.agents.trace_context import checked, from_headers, headers, w3c_id

IDS = "4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7"
VALID = f"00-{IDS}-01"


@pytest.mark.parametrize(
    "header",
    [
        "",
        VALID.upper(),
        f"ff-{IDS}-01",
        f"{VALID}-more",
        f"{VALID}\n",
        f"{VALID},{VALID}",
        f"cc-{IDS}-01.more",
        f"cc-{IDS}-01-more,{VALID}",
        f"00-{'0' * 32}-00f067aa0ba902b7-01",
        f"00-{IDS[:32]}-{'0' * 16}-01",
        VALID.replace("4", "４"),
    ],
)
def test_a_malformed_traceparent_is_ignored_with_its_tracestate(header):
    assert from_headers(header, "a=1") == ""


@pytest.mark.parametrize("header", [f" {VALID}\t", f"cc-{IDS}-01-more", f"00-{IDS}-f1"])
def test_later_versions_and_flags_are_reduced_to_the_known_ones(header):
    assert from_headers(header) == VALID


@pytest.mark.parametrize(
    ("given_state", "kept"),
    [
        ("a=1 ,,\tb@c= x y", "a=1,b@c= x y"),
        ("a=1,B=2", ""),
        ("a=1,a=2", ""),
        ("a=1=2", ""),
        ("a=", ""),
        (",".join(f"k{n}=1" for n in range(33)), ""),
        (f"a={'x' * 256},b={'x' * 256}", f"a={'x' * 256}"),
    ],
)
def test_a_tracestate_is_passed_on_as_far_as_it_is_valid_and_fits(given_state, kept):
    assert headers(from_headers(VALID, given_state)) == (VALID, kept)


@st.composite
def edited(draw):
    start = draw(st.integers(0, len(VALID)))
    end = start + draw(st.integers(0, 2))
    return VALID[:start] + draw(st.text("0af-G ٣\0", max_size=2)) + VALID[end:]


@given(edited() | st.text(), st.text("ab=, \t\né") | st.text())
def test_it_accepts_the_same_headers_as_opentelemetry(traceparent, tracestate):
    context = from_headers(traceparent, tracestate)
    parsed = TraceContextTextMapPropagator().extract({"traceparent": traceparent})
    theirs = trace.get_current_span(parsed).get_span_context()
    assert w3c_id(context) == (f"{theirs.trace_id:032x}" if theirs.is_valid else "")
    assert checked(context) == context
    assert context.isascii()
    assert context.isprintable()
