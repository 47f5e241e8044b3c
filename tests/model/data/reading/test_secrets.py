"""Redaction of keys and credentials. All of them are made up, and are joined here so that scanners do not report them."""

import json
from pathlib import Path

import pytest

from model.data.reading.options import ReadOptions
from model.data.reading.report import ReadReport
from model.data.reading.secrets import DOUBTFUL, redact
from model.data.reading.sources import Source, read_source
from tests.bootstrap.creation.prepared import pairs, prepare, write_records
from tests.llm_node.cli.runner import done
from tests.model.data.reading.files import jsonl, read, written

RANDOM = "q7Zr2Kx9" * 5
BEGIN, END = (f"-----{word} RSA PRIVATE KEY-----" for word in ("BEGIN", "END"))
KEY = f"{BEGIN}\n{RANDOM}\n{RANDOM}\n{END}\n"


@pytest.mark.parametrize(
    ("form", "secret"),
    [
        (f"{BEGIN}%s{END}", f"\nProc-Type: 4,ENCRYPTED\n\n{RANDOM}\nab==\n"),
        (f'"{BEGIN}%s{END}"', rf"\n{RANDOM}\n"),
        (f"{BEGIN}%s", f"\n{RANDOM}\n{RANDOM}"),
        ("İ use %s.", f"ghp_{RANDOM}"),
        ("id,%s,", "AKIA" + "Q7" * 8),
        ("join --peer %s", f"llmnode1{RANDOM * 3}"),
        ("Authorization: Bearer %s", RANDOM),
        (r"{\"apiKey\": \"%s\"}", RANDOM),
        ("aws_secret_access_key = %s", f"a/{RANDOM}"),
        ("SECRET_KEY_BASE=%s", RANDOM),
        ("BOT_TOKEN=%s", f"123456:{RANDOM}"),
        ("api_key=%s", "00417759fade0048213377cafe905512"),
        ("secret: %s", "JBSWY3DPEHPK3PXPJBSWYQDPEHPKAPXP"),
        ("api_key=%s", f"{RANDOM[:12]}_{RANDOM[:12]}"),
        ("AccountKey=%s;", f"{RANDOM * 9}=="),
        ("postgres://app:%s@db/shop", RANDOM),
        ('password = "use %s here"', f"ghp_{RANDOM}"),
    ],
)
def test_only_the_secret_is_replaced(form: str, secret: str) -> None:
    assert redact(form % secret)[0] == form % "REDACTED"


@pytest.mark.parametrize(
    ("form", "value"),
    [
        ("postgres://app:%s@db/shop", "p@ss-word"),
        ('DATABASE_PASSWORD = "%s"', "two words"),
        ("SECRET_KEY: str = '%s'", "a$(b=9#c*"),
        ('connect(password="%s")', "Monkey"),
        ('{"pass": "%s"}', "supersecret"),
        ("export DB_PASS=%s\n", "swordfish"),
        ("  password: %s\n", "swordfish"),
        ("https://a.org/?token=%s&page=2", RANDOM),
        ("  password: %s\r\n", "swordfish"),
        ("  password: %s\n", "my_dog_123"),
        ("db.password=%s\n", "swordfish"),
        ('passphrase = "%s"', "blue kettle on fire"),
        ('DB_PASSWORD_PROD="%s"', RANDOM[:8]),
        ('MAILER_KEY = "%s"', RANDOM),
        ("Server=db;Pwd=%s;", "hunter22"),
        ("<password>%s</password>", "blue-kettle"),
        ("define('DB_PASSWORD', '%s');", "hunter22"),
        ("DB_PASSWORD=%s\n", "supersecret"),
        ("Authorization: Basic %s", "YW5uOmtldHRsZQ=="),
        ("PGPASSWORD=%s psql", "mysecretpassword"),
        ("password = %s", "monkey"),
        ("password: %s", "Tiger(1984)!"),
        ('password="%s"', "$ummer2024"),
        ('token: "%s"', "9f8e7d6c5b4a3f2e"),
        ("private_key: %s", "/home/u1/keys/2024/a1/b2/id-rsa.pem"),
        ("Password: %s", "case-sensitive"),
        ("The secret: %s soaking.", "12-hour"),
        ("def load(private_key: %s): ...", "Ed25519PrivateKey"),
        ("private_key: %s", "X25519Kyber768Draft00PrivateKey"),
        ("if not api_key: %s\n", "continue"),
        ('{"password": "%s"}', "Kennwort"),
        ("Use %s.", "sk-proj-put-the-real-one-in-here"),
    ],
)
def test_a_doubtful_place_is_reported_but_not_changed(form: str, value: str) -> None:
    text = "First line\n" + form % value
    assert redact(text) == (text, [(DOUBTFUL, 1)])


@pytest.mark.parametrize(
    "text",
    [
        f'text.startswith("{BEGIN}") and text.endswith("{END}")',
        'password = input("Password: ") + other("x")',
        "login(password=self.password, api_key=keys[0], secret: SecretStr)",
        'API_KEY = os.environ["API_KEY"]\nPASSWORD=${PASSWORD}\napi_key = "your-key-here"',
        '{"eos_token": "</s>", "key": "layer1", "compass": "north"}',
        "The bearer of the secret had basic responsibilities in Asia.",
        'SORT_KEY = "name"\nhttp://localhost:3000?to=ann@a.org',
        "postgres://user:password@host and https://a.org:80/@name",
    ],
)
def test_ordinary_code_and_prose_stay(text: str) -> None:
    assert redact(text) == (text, [])


def test_a_secret_is_found_wherever_a_long_file_is_cut(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("model.data.reading.text.DOCUMENT_CHARS", 200)
    for num_lines in range(20, 105, 5):
        texts, summary = read(written(tmp_path / "a.txt", "a\n" * num_lines + KEY))
        assert "".join(texts) == "a\n" * num_lines + f"{BEGIN}REDACTED{END}\n"
        assert f"(a.txt line {num_lines + 1}): looks like a private key" in summary


def test_the_arguments_of_tools_are_redacted(tmp_path: Path) -> None:
    call = {"function": {"name": "login", "arguments": json.dumps({"password": RANDOM, "file": KEY})}}
    messages = [{"role": "user", "content": "Go"}, {"role": "assistant", "content": "", "tool_calls": [call]}]
    documents, summary = read(written(tmp_path / "a.jsonl", jsonl({"messages": messages})))
    assert RANDOM not in f"{documents}{summary}"


def test_no_part_of_a_run_has_the_secret(tmp_path: Path) -> None:
    system = {"system": f"password='{'zq7' * 20}'"}
    data, heldout = (
        write_records(tmp_path / f"{word}.jsonl", [record | system for record in pairs(40, word)]) for word in "AB"
    )
    run = prepare(tmp_path, data, heldout=str(heldout))
    for part in (run.trained, run.heldout, run.manifest.tokenizer.chat_template, "".join(run.data.tokenizer_sample())):
        assert "REDACTED" in part
        assert "zq" not in part


@pytest.mark.parametrize("options", [[], ["--keep-secrets"]])
def test_the_organiser_can_keep_secrets(tmp_path: Path, options: list[str]) -> None:
    data = written(tmp_path / "a.txt", KEY + " ".join(map(str, range(2000))))
    report = done("init", tmp_path / "run.toml", "--model=1m", "--data", data, "--home", tmp_path / "home", *options)
    assert (RANDOM in report) == bool(options)


def test_init_warns_of_doubtful_places_and_names_their_lines(tmp_path: Path) -> None:
    (tmp_path / "data").mkdir()
    written(tmp_path / "data/a.txt", "Hello\nPassword: case-sensitive\n" + " ".join(map(str, range(2000))))
    written(tmp_path / "data/b.jsonl", jsonl({"text": "One"}, {"text": "Two"}, {"text": "DB_PASS=swordfish"}))
    report = done("init", tmp_path / "run.toml", "--model=1m", "--data", tmp_path / "data", "--home", tmp_path / "home")
    assert "kept 2 possible secrets (first: a.txt line 2; also b.jsonl line 3)" in report
    assert "warning: data has possible secrets" in report
    assert "Password: case-sensitive" in report


@pytest.mark.parametrize("secret", [KEY, "DB_PASS=swordfish"], ids=["key", "password"])
@pytest.mark.parametrize("name", ["a.txt", "a.jsonl"])
def test_kept_secrets_count_as_possible_secrets(tmp_path: Path, name: str, secret: str) -> None:
    path = written(tmp_path / name, secret if name == "a.txt" else jsonl({"text": secret}))
    report = ReadReport()
    assert [*read_source(Source(str(path)), report, reading=ReadOptions(keep_secrets=True))] == [secret]
    assert report.has_possible_secrets
