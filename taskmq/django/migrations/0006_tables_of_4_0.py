"""Make ``migrate --check`` report the upgrade to 4.0. The tables themselves are changed after each ``migrate``."""

from django.db import migrations


class Migration(migrations.Migration):  # type: ignore[misc]  # Django has no types
    """A migration without operations. Add one for each version that changes the store's tables."""

    dependencies = (("taskmq", "0005_tables_of_3_0"),)
