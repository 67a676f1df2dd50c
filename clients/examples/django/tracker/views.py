"""Each view takes form fields and returns JSON."""

# mypy: allow-untyped-decorators
from annulus.django import next_id, tenant, wait_for_shared, writer
from django.contrib.auth import login
from django.contrib.auth.decorators import login_required
from django.contrib.auth.models import User
from django.db import IntegrityError, transaction
from django.http import HttpRequest, JsonResponse
from django.shortcuts import get_object_or_404
from django.views.decorators.http import require_POST

from .models import Slug, Team


def own_team(request: HttpRequest, team: int) -> Team:
    found: Team = get_object_or_404(Team, id=team, members=request.user)
    return found


@require_POST
def sign_up(request: HttpRequest) -> JsonResponse:
    name, password = request.POST["username"], request.POST["password"]
    try:
        with transaction.atomic():
            user = User.objects.create_user(name, password=password)
    except IntegrityError:
        return JsonResponse({"error": "the username is taken"}, status=409)
    login(request, user)
    return JsonResponse({"user": user.id})


@require_POST
@login_required
def create_team(request: HttpRequest) -> JsonResponse:
    slug, is_new = Slug.objects.get_or_create(name=request.POST["slug"])
    if not is_new:
        return JsonResponse({"error": "the slug is taken"}, status=409)
    with tenant(team_id := next_id(Team)), transaction.atomic():
        wait_for_shared(slug, request.user)
        team = Team.objects.create(id=team_id, slug=slug)
        team.members.add(request.user)
    return JsonResponse({"team": team.id})


@login_required
def show_team(request: HttpRequest, team: int) -> JsonResponse:
    found = own_team(request, team)
    request.session["last_team"] = team
    tasks = found.task_set
    counts = {
        "members": found.members.count(),
        "tasks": tasks.count(),
        "watched": tasks.filter(watchers=request.user).count(),
        "bugs": tasks.filter(labels__name="bug").count(),
    }
    return JsonResponse({"slug": found.slug_id, **counts})


@require_POST
@login_required
def add_member(request: HttpRequest, team: int) -> JsonResponse:
    name = request.POST["username"]
    user = get_object_or_404(User.objects.using(writer()), username=name)
    with transaction.atomic():
        wait_for_shared(user)
        own_team(request, team).members.add(user)
    return JsonResponse({})


@require_POST
@login_required
@transaction.atomic
def add_task(request: HttpRequest, team: int) -> JsonResponse:
    found = own_team(request, team)
    task = found.task_set.create(title=request.POST["title"])
    task.watchers.add(request.user)
    for name in request.POST.getlist("label"):
        task.labels.add(found.label_set.get_or_create(name=name)[0])
    return JsonResponse({"task": task.id})
