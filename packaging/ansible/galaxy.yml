---
namespace: holdfast
name: cluster
version: 0.4.0
description: Install, extend and upgrade a Holdfast cluster from one file
readme: README.md
authors:
  - Holdfast maintainers
license:
  - Apache-2.0
repository: https://holdfast.invalid/
tags:
  - database
  - postgresql
