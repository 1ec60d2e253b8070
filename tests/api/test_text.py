"""Bytes become the text that was saved, or are refused."""

import pytest

from trimaran.api.input.text import decode_text


@pytest.mark.parametrize("encoding", ["utf-16-le", "utf-16-be"])
@pytest.mark.parametrize("appended", [b"third line!\n", b"third line\r\n"])
def test_utf16_with_an_appended_utf8_line_is_refused(encoding, appended):
    saved = "\ufefffirst\r\nਪੰਜਾਬ 上\r\n".encode(encoding)
    assert decode_text(saved).splitlines() == ["first", "ਪੰਜਾਬ 上"]
    with pytest.raises(ValueError, match="line 3"):
        decode_text(saved + appended)
