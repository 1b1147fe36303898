from django.db import models

from shop.release import RELEASE


class Order(models.Model):
    token = models.TextField()  # not unique, so that a repeated request would show
    upload = models.FileField()
    shipped_by = models.IntegerField(null=True)


# The code of a release fails without its migration.
Order.add_to_class(f"added_{RELEASE}", models.IntegerField(null=True))
