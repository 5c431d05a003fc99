# The program of the image. It imports libraries as a service does at its start, says that it is ready, and waits.
import time

began = time.time()

import importlib
import json
import sys

import asyncio, ctypes, decimal, http.server, lzma, multiprocessing, sqlite3, ssl, unittest, xml.dom.minidom

# Debian's docker-compose brings these, and scripts/setup-test-tools.sh installs it. Other machines may lack some.
libraries = []
for name in "compose.cli.main", "docker", "jsonschema", "requests", "yaml":
    try:
        importlib.import_module(name)
        libraries.append(name.split(".")[0])
    except ImportError:
        pass

report = {"began": began, "ready": time.time(), "modules": len(sys.modules), "libraries": libraries}
if sys.argv[1:] == ["--files"]:
    report["path"] = sys.path
    report["mapped"] = [line.split()[-1] for line in open("/proc/self/maps") if " /" in line]
print(json.dumps(report), flush=True)
if not sys.argv[1:]:
    time.sleep(3600)
