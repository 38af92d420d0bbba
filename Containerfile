# The read-only agent, for hosts without systemd or apt. See docs/guides/container.md.
# The base needs glibc 2.33 or newer, sh, and Python 3.15 or newer with pip.
ARG BASE=python:3.15-slim

FROM ${BASE} AS build
ARG PIP_INDEX_URL
COPY . /source
RUN cd /source && python3 -B -m tui.container.build /image

FROM ${BASE}
COPY --from=build /image/ /
ENTRYPOINT ["/opt/quarterdeck/bin/python3", "-I", "-m", "tui.container.entry"]
