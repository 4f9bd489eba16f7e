# The image of jobset.yaml and trainjob.yaml. Build it in the folder of your train.py:
#
#     pip wheel --no-deps --wheel-dir wheels PATH/TO/holdfast
#     docker build --file PATH/TO/holdfast/examples/clusters/Dockerfile --build-arg BASE=IMAGE --tag NAME .
#
# BASE is the image that you use with torchrun. On the default, pip also installs torch, but no RDMA libraries.
ARG BASE=python:3.14
FROM ${BASE}
COPY wheels /wheels
RUN python3 -m pip install --no-cache-dir "$(echo /wheels/holdfast-*.whl)[gpu]" && holdfast version
WORKDIR /app
COPY . .
