"""Each release adds a column while the one before it serves."""

from django.db import migrations


class Migration(migrations.Migration):
    dependencies = (("home", "0002_create_homepage"),)
    operations = (migrations.RunSQL("ALTER TABLE home_homepage ADD added_RELEASE_NAME int"),)
