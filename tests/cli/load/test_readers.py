"""The readers of `send --file` return what was saved, in any spelling, or name the line that is wrong."""

import csv
import io
import json
import random
from tempfile import TemporaryFile

import pytest

from trimaran.cli.load import source as source_module
from trimaran.cli.load.formats import choose_format, read_rows
from trimaran.cli.load.options import LoadOptions
from trimaran.cli.load.source import BadInput, Source

ALPHABET = ["a", "007", "ö", "⛵", " ", ",", ";", "\t", '"', "\n", "\\", "\u2028"]
LISTED = {"message_id": 7, "state": "ready", "attempts": 0, "due": None, "attributes": {}, "timestamp": "T"}


@pytest.fixture
def read(tmp_path):
    def rows(data, name="f", **flags):
        (tmp_path / name).write_bytes(data if isinstance(data, bytes) else data.encode())
        options = LoadOptions(**flags)
        with TemporaryFile() as copy:
            source = Source(tmp_path / name, options.encoding, copy)
            return list(read_rows(source, choose_format(source, options), options, options.from_line or 1))

    return rows


def values(rows):
    return [json.loads(message["body"]) for _, message in rows]


def text_of(rng):
    return "".join(rng.choices(ALPHABET, k=rng.randrange(6)))


def saved(rng, text):
    return text.replace("\n", rng.choice(["\n", "\r\n", "\r"])).encode(rng.choice(["utf-8", "utf-8-sig", "utf-16"]))


def test_csv_gives_the_same_records_however_it_is_saved(read, monkeypatch):
    monkeypatch.setattr(source_module, "PIECE_BYTES", 7)
    for seed in range(200):
        rng = random.Random(seed)
        names = [f"column {number}" for number in range(rng.randint(2, 4))]
        records = [{name: text_of(rng) for name in names} | {names[0]: f"0{row}"} for row in range(rng.randint(1, 5))]
        delimiter, padding = rng.choice(",;\t"), [""] * rng.randrange(3)
        file = io.StringIO()
        file.write(rng.choice(["", f"sep={delimiter}\n", "\n", f"{delimiter * 2}\n"]))
        quoting = rng.choice([csv.QUOTE_ALL, csv.QUOTE_MINIMAL])
        writer = csv.writer(file, delimiter=delimiter, lineterminator="\n", quoting=quoting)
        writer.writerow([f" {name} " for name in names] + padding)
        lines = []
        for record in records:
            writer.writerows([[""] * rng.randrange(5)] * rng.randrange(2))
            lines.append(file.getvalue().count("\n") + 1)
            writer.writerow([*record.values(), *padding])
        rows = read(saved(rng, file.getvalue()), format="csv")
        assert (values(rows), [line for line, _ in rows]) == (records, lines), seed


def test_json_lines_and_listings_keep_their_bodies_however_they_are_saved(read):
    for seed in range(100):
        rng = random.Random(seed)
        bodies = [json.dumps({"k": f"k{text_of(rng)}"}, ensure_ascii=False) for _ in range(3)]
        rows = read(saved(rng, "\n\n".join(bodies)), columns={"key": "k"})
        assert [message for _, message in rows] == [{"body": b, "key": json.loads(b)["k"]} for b in bodies], seed
        listing = "\n".join(json.dumps(LISTED | {"body": body}) for body in bodies)
        assert [message["body"] for _, message in read(saved(rng, listing))] == bodies, seed


@pytest.mark.parametrize("format_", [None, "csv", "jsonl", "messages"])
def test_readers_refuse_damaged_input_without_crashing(read, format_):
    clean = b"a,b\n1,2\n" if format_ == "csv" else json.dumps(LISTED | {"body": "x"}).encode()
    outcomes = set()
    for seed in range(150):
        rng = random.Random(seed)
        at = rng.randrange(len(clean))
        noise = rng.choice([b"", b'"', b"\n", b"\xff", b",", b"{", b"null", b"\\ud800"])
        try:
            outcomes.add(bool(read(clean[:at] + noise + clean[at + rng.randrange(3) :], format=format_)))
        except BadInput:
            outcomes.add("refused")
    assert outcomes >= {True, "refused"}


@pytest.mark.parametrize(
    ("text", "delimiter", "records"),
    [
        ('name\n"Doe, J"\n\nRoe\n', "", [{"name": "Doe, J"}, {"name": "Roe"}]),
        ("price\n1,5\n", ";", [{"price": "1,5"}]),
        ("a;b, net\n1;2\n", "", [{"a": "1", "b, net": "2"}]),
        ("a,b\n1,2,\n3,4,\n", "", [{"a": "1", "b": "2"}, {"a": "3", "b": "4"}]),
        ('a, b\n1, "2,3"\n', "", [{"a": "1", "b": "2,3"}]),
        ("a, b\n1, 2\n3,4\n", "", [{"a": "1", "b": " 2"}, {"a": "3", "b": "4"}]),
        (",a\n,1\n", "", [{"a": "1"}]),
        (f"a,b\n1,{'x' * 200_000}", "", [{"a": "1", "b": "x" * 200_000}]),
        ("a,b\n", "", []),
        (",a\n0,x\n,y\n", "", [{"": "0", "a": "x"}, {"": "", "a": "y"}]),
        ('"";"a";\n"1";2,5;\n', "", [{"": "1", "a": "2,5"}]),
        ("recall@0.5,e-mail,url\n'=1,2,3\n", "", [{"recall@0.5": "'=1", "e-mail": "2", "url": "3"}]),
        ("a, Trimaran Reason\n'=1,bad\n", "", [{"a": "=1"}]),
        # With a pattern that backtracks, these names would take many minutes.
        *((f"{name}\n1", "", [{name: "1"}]) for name in ("1" * 400_000 + "x", "a@" + "a." * 200_000)),
    ],
    ids=range(15),
)
def test_csv_of_an_unusual_shape_is_read(read, text, delimiter, records):
    assert values(read(text, format="csv", delimiter=delimiter)) == records


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ("Orders\na;b\n1;2\n", "line 1 is a title"),
        ("Orders;;\n;;\na;b;c\n1;2;3\n", "line 1 is a title"),
        ("Orders, May\na;b\n1;2,5\n", "line 1 is a title"),
        ('a,b\n"1\n1",2\n3\n', "line 4 has 1 cell"),
        ("a,b\n1,2\n1,2,\n", "line 3 has 3 cells"),
        ('a,b\n1,"2\n3,4\n', "line 2 has a quote"),
        (",,c\n1,2,3\n", "column 2 has a value in line 2"),
        ("a,,c\n1,2,3\n", "column 2 has a value in line 2"),
        ("a,b, a\n1,2,3\n", "two columns 'a'"),
        ("a,b\n1,2\n\ufeffa,b\n", "line 3 repeats the header"),
        ("a;b,c\n1;2,5\n", "--delimiter"),
        ("a|b\n1|2\n", "--delimiter"),
    ],
)
def test_csv_that_would_be_misread_is_refused(read, text, error):
    with pytest.raises(BadInput, match=error):
        read(text, format="csv")


@pytest.mark.parametrize(
    ("name", "text", "error"),
    [
        ("f.CSV", "a,b\n1,2", "--format csv"),
        ("f.tsv", "a\tb\n1\t2", "--format csv"),
        ("f", json.dumps(list(range(100)), indent=1), "jq -c"),
        ("f", '{\n "a": 1\n}\n{\n "a": 2\n}', "jq -c"),
        ("f.jsonl", '{"a": 1}\n// exported today', "line 2 is not JSON"),
        ("f", "Failures\n" + json.dumps(LISTED | {"body": "x"}), "line 2 is a listed message"),
        ("f", json.dumps(LISTED | {"body": "", "damaged": True}), "damaged"),
        ("f", json.dumps(LISTED), "no body"),
        ("f", json.dumps(LISTED | {"body": "x", "body_json": 1}), "both body and body_json"),
        ("f", json.dumps(LISTED | {"body": "x", "gruop": "g"}), "gruop"),
        ("f", json.dumps(LISTED | {"body": "x"}) + '\n{"message_id": 8, "body": "cut', "line 2 is not JSON"),
    ],
    ids=range(11),
)
def test_file_that_would_be_misread_is_sent_only_as_lines(read, name, text, error):
    with pytest.raises(BadInput, match=error):
        read(text, name)
    assert [message for _, message in read(text, name, format="lines")] == [{"body": b} for b in text.split("\n")]


@pytest.mark.parametrize(
    "text", ["[INFO] up\n[INFO] down", "[1]\n[2]", '{"message_id": 1, "timestamp": 2, "body": "x"}']
)
def test_lines_that_only_resemble_another_format_are_bodies(read, text):
    assert [message["body"] for _, message in read(text)] == text.split("\n")


def test_workbook_is_refused(read):
    with pytest.raises(BadInput, match="Save the sheet as CSV"):
        read(b"PK\x03\x04\x14\x00", "f.xlsx", format="csv")


@pytest.mark.parametrize(
    "first_lines",
    [
        *("Report,2027-01-05\n,\nid,amount", "1001,12.50", '{"a":1}', "<table><tr><td>1</td></tr>"),
        *("Ann,ann1@example.co.uk", "Ann <ann1@example.com>", "s3://bucket/1,small", "www.example.com/1"),
        *("3F2B8C1E-9A4D-4E7B-8C21-0D5E6F7A8B9A", "2030-01-31T08:00:00.5+01:00,start", "2030-01-31 08:00:00Z"),
    ],
)
def test_csv_whose_first_line_may_be_a_title_or_data_is_refused(read, first_lines):
    with pytest.raises(BadInput, match="--header-line"):
        read(f"{first_lines}\n{first_lines.splitlines()[-1].replace('1', '2')}\n", format="csv")


def test_csv_header_line_confirms_numbers_as_names_and_skips_a_title(read):
    assert values(read("town,2026\nKiel,7\n", format="csv", header_line=1)) == [{"town": "Kiel", "2026": "7"}]
    titled = "Sales, in pieces\n\ntown;#;2026\nKiel;1;7\n"
    assert read(titled, format="csv", header_line=3)[0][0] == 4
    assert values(read("town,#,% sold\nKiel,1,7\n", format="csv")) == [{"town": "Kiel", "#": "1", "% sold": "7"}]


@pytest.mark.parametrize("names", [['"open', 'disk 5"'], ['"Big" boat', "raft"], ["a", '"']])
def test_tab_separated_file_without_quoting_keeps_its_quotes(read, names):
    text = "id\tname\tcount\n" + "".join(f"1\t{name}\t3\n" for name in names)
    assert [row["name"] for row in values(read(text, format="csv"))] == names


@pytest.mark.parametrize(
    "line", [{"body": "b", "group": "g", "attributes": {}}, {"body": "b", "key": None}, [LISTED | {"body": "b"}]]
)
def test_line_that_may_be_a_body_or_part_of_a_listing_needs_a_format(read, line):
    with pytest.raises(BadInput, match="--format"):
        read(json.dumps(line))
    assert values(read(json.dumps(line), format="jsonl")) == [line]
    assert values(read('{"body": "Dear Ann", "subject": "Hello"}')) == [{"body": "Dear Ann", "subject": "Hello"}]


def test_listed_json_body_that_an_edit_has_broken_is_refused(read):
    labelled = LISTED | {"attributes": {"content-type": "application/json"}}
    with pytest.raises(BadInput, match="line 1"):
        read(json.dumps(labelled | {"body": '{"amount": "10}'}))
    assert values(read(json.dumps(labelled | {"body": '{"amount": "10"}'}))) == [{"amount": "10"}]
    assert read(json.dumps(LISTED | {"body": '{"amount'}))[0][1]["body"] == '{"amount'
