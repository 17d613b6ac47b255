"""Starts, polls and stops a server with JupyterHub's Nomad spawner. Its job runs a process instead of an image."""

import asyncio
import types

from jupyterhub_nomad_spawner.spawner import NomadSpawner

JOB = """job "NAME" {
  group "nb" {
    network {
      port "notebook" {}
    }
    service {
      name     = "NAME"
      provider = "nomad"
      port     = "notebook"
    }
    task "nb" {
      driver = "raw_exec"
      config {
        command = "python3"
        args    = ["-m", "http.server", "--bind", "127.0.0.1", "${NOMAD_PORT_notebook}"]
      }
    }
  }
}"""


class Spawner(NomadSpawner):
    async def job_factory(self, _):
        return JOB.replace("NAME", self.job_name)


async def main():
    spawner = Spawner(user=types.SimpleNamespace(name="ada"))
    print("started:", await spawner.start())
    print("exit status:", await spawner.poll())
    await spawner.stop()


asyncio.run(main())
