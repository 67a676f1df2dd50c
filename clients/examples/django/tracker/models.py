"""A task tracker, whose tenants are teams. A user can be in several teams."""

# mypy: allow-subclassing-any
from django.contrib.auth.models import User
from django.db import models


class Slug(models.Model):
    """A team's public name. It stays taken after the team is deleted."""

    name = models.SlugField(primary_key=True)


class Team(models.Model):
    slug = models.OneToOneField(Slug, models.PROTECT)
    members = models.ManyToManyField(User)


class Label(models.Model):
    team = models.ForeignKey(Team, models.CASCADE)
    name = models.TextField()

    class Meta:
        unique_together = ("team", "name")


class Task(models.Model):
    team = models.ForeignKey(Team, models.CASCADE)
    title = models.TextField()
    labels = models.ManyToManyField(Label)
    watchers = models.ManyToManyField(User)
