"""The command runner: the flags that it adds, and how it prints a result. No test here sends a request."""

import pytest
from cyclopts import App

from trimaran.cli.main import run
from trimaran.cli.terminal.client import Client, Connect
from trimaran.cli.terminal.output import Exit, print_line
from trimaran.cli.terminal.runner import Result, runner


def app_of(command):
    app = App(result_action="return_value")
    app.default(runner(command))
    return app


def with_client(client: Client, name: str, /, *, loud: bool = False) -> Result:
    return Result({"urls": client.urls}, f"hello {name}", ["a warning"], Exit.DIFFERENT)


def with_connect(connect: Connect, *, json: bool) -> Exit:
    print_line(f"{connect().urls} {json}")
    return Exit.FAILED


def without_client() -> Result:
    return Result(lambda: pytest.fail("only --json needs the document"), lambda: print_line("text"))


@pytest.mark.parametrize(
    ("command", "names"),
    [
        (with_client, ["NAME", "--loud", "--url", "--json"]),
        (with_connect, ["--url", "--json"]),
        (without_client, ["--json"]),
    ],
)
def test_runner_adds_its_flags_after_those_of_the_command(command, names):
    assert [argument.name for argument in app_of(command).assemble_argument_collection()] == names


@pytest.mark.parametrize(("flags", "output"), [([], "hello ada\n"), (["--json"], '{"urls": ["http://127.0.0.1:1"]}\n')])
def test_runner_prints_one_format_and_the_warnings_and_returns_the_exit_code(flags, output, capsys, monkeypatch):
    monkeypatch.setenv("TRIMARAN_URL", "http://127.0.0.1:1")
    assert app_of(with_client)(["ada", *flags]) == Exit.DIFFERENT
    assert capsys.readouterr() == (output, "a warning\n")


def test_runner_lets_a_command_print_its_own_output(capsys):
    assert app_of(with_connect)(["--json", "--url", "http://127.0.0.1:1"]) == Exit.FAILED
    assert capsys.readouterr().out == "['http://127.0.0.1:1'] True\n"


def test_runner_does_not_fetch_the_document_for_text_output(capsys):
    assert app_of(without_client)([]) == Exit.DONE
    assert capsys.readouterr().out == "text\n"


def test_runner_lets_a_command_check_its_arguments_before_the_url(capsys):
    assert run(["queues", "purge", "orders", "--url", ""]) == Exit.USAGE
    assert "Add --yes" in capsys.readouterr().err
