"""What libraries print in the process of an agent."""

from muster.agents.process.output import EPOCH_TAG, TaggedOutput


def test_a_progress_bar_leaves_its_last_state_and_other_text_stays(capfd):
    TaggedOutput(2).writelines(["\r 0%", "\r50%", "", "\r100%", "\n", "name=", "\ranna\n"])
    assert capfd.readouterr().err == f"{EPOCH_TAG}0 100%\n{EPOCH_TAG}0 name=\ranna\n"


def test_the_stream_has_what_libraries_expect_of_standard_output(capfd):
    stream = TaggedOutput(1)
    stream.reconfigure(line_buffering=True)
    stream.buffer.write("é\n".encode(stream.encoding, stream.errors))
    assert capfd.readouterr().out == "é\n"
