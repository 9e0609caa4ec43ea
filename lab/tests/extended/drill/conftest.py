from tests.support.drill.fixtures import bin_dir

__all__ = ["bin_dir"]
