from django.db import migrations, models

FIELDS = [
    ("id", models.AutoField(primary_key=True)),
    ("token", models.TextField()),
    ("upload", models.FileField()),
    ("shipped_by", models.IntegerField(null=True)),
]


class Migration(migrations.Migration):
    operations = (migrations.CreateModel("Order", FIELDS),)
