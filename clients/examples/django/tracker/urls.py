from django.urls import path

from . import views

urlpatterns = [
    path("users", views.sign_up),
    path("teams", views.create_team),
    path("teams/<int:team>", views.show_team),
    path("teams/<int:team>/members", views.add_member),
    path("teams/<int:team>/tasks", views.add_task),
]
