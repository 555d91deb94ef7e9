# Builds the agent's image from a bundle. pip verifies the hash of every wheel and uses no package index.
#
#   make bundle BUNDLE="--python 3.12 --platform manylinux_2_28_x86_64"
#   docker build -f deploy/spot/Dockerfile -t registry.example.com/spore:0.1.0 .
FROM python:3.12-slim
COPY deploy/spot/spore-spot.sh /opt/spore/
RUN --mount=type=bind,source=dist,target=/dist SPORE_BUNDLE=/dist/spore-bundle.tar.gz sh /opt/spore/spore-spot.sh install
CMD ["sh", "/opt/spore/spore-spot.sh", "run"]
