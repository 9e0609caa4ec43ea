"""Build an artifact from this clone, and print its path as the last line.

As root on Debian, a missing compiler is installed. Nothing is uploaded.
"""

import argparse
import os
import sys
from pathlib import Path

from tools.artifacts.deb import build_deb
from tools.artifacts.image import build_image
from tools.artifacts.steps import ROOT, BuildError
from tools.artifacts.wheel import build_wheel
from tools.launcher.environment import LauncherError


def main() -> None:
    common = argparse.ArgumentParser(add_help=False)
    common.add_argument("--output", type=Path, default=ROOT / "dist", metavar="DIR", help="default: dist in the clone")
    common.add_argument("--version", help="use this version instead of that of the sources, such as 0.3.0+site1")
    parser = argparse.ArgumentParser(prog="packaging/build", description=__doc__)
    artifacts = parser.add_subparsers(required=True, metavar="ARTIFACT")
    artifacts.add_parser("wheel", parents=[common], help="a portable compiled wheel").set_defaults(build=build_wheel)
    deb = artifacts.add_parser("deb", parents=[common], help="Holdfast, etcd and pgBackRest for this Debian release")
    deb.set_defaults(build=build_deb)
    image = artifacts.add_parser("image", parents=[common], help="an image with PostgreSQL, pgBackRest and etcd")
    image.add_argument("--tag", metavar="NAME", help="default: localhost/holdfast:VERSION")
    image.add_argument("--base", metavar="IMAGE", help="default: docker.io/library/debian:12-slim")
    image.add_argument("--postgresql", default="", metavar="MAJOR,...", help="two for a major upgrade; default: 15")
    image.add_argument("--deb", type=Path, metavar="FILE", help="use this package instead of building one")
    image.add_argument("--extensions", default="", metavar="NAME,...", help="add the packages postgresql-MAJOR-NAME")
    image.set_defaults(build=build_image)
    for artifact in (deb, image):
        artifact.add_argument(
            "--etcd-suite", metavar="NAME", help="the Debian release to take etcd from; default: forky"
        )
    options = vars(parser.parse_args())
    build = options.pop("build")
    os.umask(0o022)  # the modes of the files become part of the artifact
    try:
        print(build(**options))
    except (BuildError, LauncherError, OSError) as error:
        sys.exit(f"Error: {error}")


if __name__ == "__main__":
    main()
