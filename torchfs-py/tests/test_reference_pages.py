"""The pages on environment variables, troubleshooting and the Python API agree with the sources."""

import ast
import errno
import os
import re
from functools import cache
from pathlib import Path

ROOT = Path(__file__).parents[2]
TEST_SOURCE = re.compile(r"[/_](tests?|testing)(/|\.rs$)")
RUST_TEST_MODULE = re.compile(r"^#\[cfg\(test\)\]\n[\w() ]*mod \w+ \{$.*?^\}$", re.MULTILINE | re.DOTALL)
# Comments, characters and raw strings may contain quotes.
RUST_TOKEN = re.compile(r'''//[^\n]*|'\\?.'|\br(#*)"(?P<raw>.*?)"\1|"(?P<plain>(?:[^"\\]|\\.)*)"''', re.DOTALL)

# Variables are also read through constants, lists and helpers. So each string of this shape counts, unless it is listed below.
VARIABLE = re.compile(r"[A-Z][A-Z0-9]*(_[A-Z0-9]+)+")
# This finds names without an underscore too.
VARIABLE_READ = re.compile(r"""(?:\bvar(?:_os)?\(|\benv = |getenv\(|environ(?:ment)?(?:\.get\(|\[))["']([A-Z]\w*)["']""")
NOT_VARIABLES = re.compile(
    r"""CARGO_\w+                                                                 # read by the compiler
    | DATA_DIR | KUBELET_ROOT_DIR                                                 # placeholders in messages
    | FULL_\w+ | \w+_IA | DEEP_ARCHIVE | GLACIER_IR | INTELLIGENT_TIERING | REDUCED_REDUNDANCY  # S3's protocol
    | (LOAD|STORE|JUMP)_\w+ | IMPORT_FROM | POP_EXCEPT | RAISE_VARARGS | WITH_EXCEPT_START      # Python's bytecode
    | F8_\w+                                                                      # types of safetensors
    | BYTE_ARRAY                                                                  # a type of Parquet
    """,
    re.VERBOSE,
)
# Variables that no string names, and the code that has them read.
INDIRECT_READS = {
    "AWS_SECRET_ACCESS_KEY": '"aws_secret_access_key"',
    "IDENTITY_HEADER": "AzureConfigKey::MsiEndpoint",
    "PATH": "shutil.which(",
    "RUST_LOG": "EnvFilter::try_from_default_env(",
    "TMPDIR": "env::temp_dir(",
}


def page(name):
    return (ROOT / "docs" / name).read_text()


@cache
def sources(suffix):
    """The code of the product, without its tests."""
    paths = [path for path in ROOT.glob(f"torchfs-*/src/**/*{suffix}") if not TEST_SOURCE.search(str(path.relative_to(ROOT)))]
    return [RUST_TEST_MODULE.sub("", path.read_text()) for path in paths]


def rust_strings(source):
    for token in RUST_TOKEN.finditer(source):
        if text := token["raw"] or token["plain"]:
            yield re.sub(r"\\\n\s*", "", text)


def python_strings(node):
    if isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant):
        return  # A docstring.
    if isinstance(node, ast.JoinedStr):
        yield "".join(part.value if isinstance(part, ast.Constant) else "{}" for part in node.values)
    elif isinstance(node, ast.Constant) and isinstance(node.value, str):
        yield node.value
    for child in ast.iter_child_nodes(node):
        yield from python_strings(child)


@cache
def strings():
    found = {text for source in sources(".rs") for text in rust_strings(source)}
    return found | {text for source in sources(".py") for text in python_strings(ast.parse(source))}


def test_the_documented_variables_are_those_of_the_sources():
    code = "\n".join(sources(".rs") + sources(".py"))
    used = {text for text in strings() if VARIABLE.fullmatch(text) and not NOT_VARIABLES.fullmatch(text)}
    used.update(VARIABLE_READ.findall(code))
    used.update(name for name, reader in INDIRECT_READS.items() if reader in code)

    # Only a heading or the beginning of a list item documents a variable.
    entries = re.findall(r"^(?:###|-) ((?:`\w+`(?:, )?)+)", page("reference/environment.md"), re.MULTILINE)
    documented = set(re.findall(r"\w+", " ".join(entries)))
    missing = sorted(used - documented)
    assert not missing, "add these to docs/reference/environment.md, or to NOT_VARIABLES"
    unused = sorted(documented - used)
    assert not unused, "no source reads these"


def test_each_quoted_message_is_in_the_sources():
    quotes = re.findall(r"^### `+(.*?)`+$", page("reference/troubleshooting.md"), re.MULTILINE)
    assert quotes
    messages = "\n".join([*strings(), *map(os.strerror, errno.errorcode)])
    gone = [quote for quote in quotes if not re.search(re.escape(quote).replace("…", ".+"), messages)]
    assert not gone, "update these headings of docs/reference/troubleshooting.md"


def test_the_api_reference_has_each_public_name():
    """test_structure.py compares public.txt with the package, and docs/build requires a docstring for each entry."""
    public = set(re.findall(r"^torchfs\S+", (ROOT / "torchfs-py/public.txt").read_text(), re.MULTILINE))
    text = page("python/api.md")
    entries = re.findall(r"^- \[`(torchfs\.[\w.]+)`\]\(\S+\.py\)$", text, re.MULTILINE)
    aliases = re.findall(r"`(torchfs\.[\w.]+)` is the same class as", text)
    assert {*entries, *aliases} == public
