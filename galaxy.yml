---
# The Ansible collection. It starts here rather than in deploy/ansible, because it reads the hosts file with node/config,
# and an installation from git copies no file from outside the collection (`_build_collection_dir` in ansible.galaxy).
# The symlinks `playbooks`, `plugins` and `roles` give deploy/ansible the standard layout.
namespace: spore
name: fleet
version: 0.10.0
description: Installs, configures and upgrades spore, a replication agent for GPU fleets
readme: README.md
authors: [the project]
license_file: LICENSE
tags: [infrastructure, linux, storage]
# `manifest` could list the wanted files instead, but then every installation from git would need distlib.
build_ignore:
  - ".*"
  - "*/.*"
  - "*.egg-info"
  - "*.tar.gz"
  - "*.toml"
  - "*.txt"
  - Makefile
  - build
  - client
  - demo
  - dist
  - docs
  - simulations
  - spore_command.py
  - storage
  - tests
  - deploy/helm
  - deploy/monitoring
  # Of `node`, only `__init__.py` and `config` remain.
  - node/[!c_]*
  - node/c[!o]*
  - node/co[!n]*
  # An operator's own files in the checkout may contain secrets.
  - "*.ini"
  - "*.key"
  - "*.pem"
  - "*.yaml"
  - "*hosts.yml"
  - "*group_vars"
  - "*host_vars"
