"""Record the dashboard's model, so that ``makemigrations taskmq`` finds no change. This creates no table."""

from django.db import migrations, models


class Migration(migrations.Migration):  # type: ignore[misc]  # Django has no types
    """The first migration."""

    initial = True
    operations = (
        migrations.CreateModel(
            name="Dashboard",
            fields=[("id", models.IntegerField(primary_key=True, serialize=False))],
            options={
                "verbose_name": "dashboard",
                "verbose_name_plural": "dashboard",
                "managed": False,
                "default_permissions": ("view", "change"),
                "base_manager_name": "objects",
            },
        ),
    )
