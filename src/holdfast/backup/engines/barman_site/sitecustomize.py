"""Confinement of tar extraction to its destination, which barman-cloud-restore lacks.

Barman's interpreter loads this module through PYTHONPATH. Extraction filters (PEP 706) would need Python 3.11.4.
"""

import os
import tarfile

_extract_all = tarfile.TarFile.extractall


def _check_member(member: tarfile.TarInfo, top: str) -> tarfile.TarInfo:
    paths = [os.path.realpath(os.path.join(top, name)) for name in (member.name, member.islnk() * member.linkname)]
    # Barman itself creates links in pg_tblspc afterwards.
    redirects_links = member.issym() and paths[0] == os.path.join(top, "pg_tblspc")
    if member.isdev() or redirects_links or any(os.path.commonpath([top, path]) != top for path in paths):
        raise tarfile.TarError(f"the backup contains {member.name!r}, which is outside the destination")
    member.mode &= 0o777
    return member


def _extract_inside(archive: tarfile.TarFile, path: str) -> None:
    top = os.path.realpath(path)
    _extract_all(archive, top, (_check_member(member, top) for member in archive))


tarfile.TarFile.extractall = _extract_inside  # type: ignore[method-assign,assignment]
