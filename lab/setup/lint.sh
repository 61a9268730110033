#!/usr/bin/env bash
# Runs all static checks, even if one of them fails.
# usage: lint.sh MARKDOWN_PATH...
set -u
bin=.venv/bin
status=0
"$bin/ruff" check --quiet . || status=1
"$bin/ruff" format --check --quiet . || status=1
"$bin/mdformat" --check "$@" || status=1
# only mypy needs the types of the generated code
"$bin/python" -m grpc_tools.protoc -I proto --pyi_out=app/content/containerd containerd.proto || status=1
"$bin/mypy" --no-error-summary app gossip wsgi.py || status=1
"$bin/lint-imports" --cache-dir .import_linter_cache || status=1
exit $status
