"""The media types of manifests in the OCI image spec and in Docker's two schemas."""

OCI_INDEX = "application/vnd.oci.image.index.v1+json"
OCI_MANIFEST = "application/vnd.oci.image.manifest.v1+json"
#: Only in release candidates of the image spec 1.1, but some tools use it.
OCI_ARTIFACT = "application/vnd.oci.artifact.manifest.v1+json"
DOCKER_LIST = "application/vnd.docker.distribution.manifest.list.v2+json"
DOCKER_MANIFEST = "application/vnd.docker.distribution.manifest.v2+json"
#: Unlike schema 2, Docker's schema 1 has another structure than OCI's. containerd 1.x still converts it.
DOCKER_SCHEMA1 = "application/vnd.docker.distribution.manifest.v1+prettyjws"

INDEX_TYPES = frozenset({OCI_INDEX, DOCKER_LIST})
#: The manifests and indexes of images. containerd checks the digest of these types, but not that of schema 1.
IMAGE_TYPES = INDEX_TYPES | {OCI_MANIFEST, DOCKER_MANIFEST}
#: All types that a manifest endpoint can return.
MANIFEST_TYPES = IMAGE_TYPES | {OCI_ARTIFACT, DOCKER_SCHEMA1}
