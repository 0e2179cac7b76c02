"""An app that handles the secrets of `test_planted_secrets.py`, which it reads from its environment."""

import logging
import os

import pydantic

import fdn

app = fdn.App("planted")


class Shop(fdn.Config):
    planted_api: fdn.Secret = fdn.Secret("")
    planted_password: str = ""


class Login(pydantic.BaseModel):
    user: str
    phrase: pydantic.SecretStr


def planted_connect() -> None:
    error = ConnectionError(f"cannot reach {os.environ['DATABASE_URL']}")
    error.add_note(f"while using {os.environ['DATABASE_URL']}")
    raise error from OSError(os.environ["DATABASE_URL"])


@app.lifespan
async def declare(node: fdn.Node):
    node.config(Shop)
    yield


@app.service("pay")
def pay() -> None:
    planted_connect()


@app.service("crunch", processes=1)
def crunch() -> None:
    planted_connect()


@app.service("database", checks=[fdn.Check(planted_connect, every=0.2, fall=1)])
def database() -> None:
    pass


@app.service("echo")
def echo(login: Login, node: fdn.Node) -> Login:
    logging.getLogger("planted").warning("%r uses %r", login, node.config(Shop).now.planted_api)
    return login


@app.task(retries=0)
def mail(login: Login) -> None:
    planted_connect()


@app.task
def renew(login: Login) -> Login:
    return login


@app.subscribe("logins.new", durable="audit", retries=0)
def audit(login: Login) -> None:
    planted_connect()
