from django.db import models


class Mail(models.Model):
    text = models.TextField()
