FROM docker.io/library/python:3.13-alpine
COPY guestbook.py /app/
CMD ["python3", "/app/guestbook.py"]
