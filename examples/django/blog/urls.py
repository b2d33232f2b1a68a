from django.db.models import Count
from django.db.models.functions import TruncDate
from django.http import JsonResponse
from django.shortcuts import get_object_or_404, redirect
from django.urls import path

from .models import Post


def posts(request):
    if request.method == "POST":
        return redirect(post, Post.objects.create(title=request.POST["title"]).id)
    days = Post.objects.values(day=TruncDate("created")).annotate(posts=Count("id"))
    return JsonResponse({"days": list(days)})


def post(request, id):
    return JsonResponse({"title": get_object_or_404(Post, id=id).title})


urlpatterns = [path("", posts), path("<int:id>", post)]
