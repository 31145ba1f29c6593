# Publishes a release when the owner pushes a tag such as v2.0.0, with the repository's own token.
# This workflow has not run yet. See "Make a release" in tools/dev/README.md.
name: Release

on:
  push:
    tags: ["v[0-9]*"]

permissions:
  contents: write  # for the release and its files
  packages: write  # for the image and the chart

jobs:
  publish:
    name: Build, try and publish
    runs-on: ubuntu-latest  # which has Docker and Helm
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0  # the earlier releases are checked against the history
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version  # zs3.pyz starts fastest on the version that built it
      - uses: docker/setup-qemu-action@v3
        with:
          platforms: arm64
      - uses: docker/setup-buildx-action@v3
      - name: Name the image, in lowercase
        run: echo "IMAGE=ghcr.io/${GITHUB_REPOSITORY,,}" >> "$GITHUB_ENV"
      - name: Build the files, and try each server
        run: |
          python tools/dev/release.py --tag="$GITHUB_REF_NAME" --image="$IMAGE"
          helm lint --strict dist/*.tgz
      - name: Build the image for each platform, and wait until its server is ready
        run: |
          for machine in amd64 arm64; do
            docker buildx build --file=tools/image/Dockerfile --platform="linux/$machine" --load --tag="zs3:$machine" .
            docker run --detach --name="$machine" --platform="linux/$machine" --publish=127.0.0.1:9000:9000 \
              "zs3:$machine" server /data
            curl --fail --retry 180 --retry-delay 1 --retry-all-errors http://127.0.0.1:9000/_zs3/ready
            docker rm --force "$machine"
          done
      - name: Publish the image and the chart
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          echo "$GH_TOKEN" | docker login ghcr.io --username="$GITHUB_ACTOR" --password-stdin
          echo "$GH_TOKEN" | helm registry login ghcr.io --username="$GITHUB_ACTOR" --password-stdin
          # The layers come from the builder's cache, so they are the layers that were tried.
          docker buildx build --file=tools/image/Dockerfile --platform=linux/amd64,linux/arm64 --push \
            --tag="$IMAGE:${GITHUB_REF_NAME#v}" --tag="$IMAGE:latest" \
            --label="org.opencontainers.image.source=$GITHUB_SERVER_URL/$GITHUB_REPOSITORY" .
          helm push dist/*.tgz "oci://ghcr.io/${GITHUB_REPOSITORY_OWNER,,}/charts"
      - name: Publish the files
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          changelog=$GITHUB_SERVER_URL/$GITHUB_REPOSITORY/blob/$GITHUB_REF_NAME/CHANGELOG.md
          gh release create "$GITHUB_REF_NAME" dist/* --verify-tag \
            --title="zs3 ${GITHUB_REF_NAME#v}" --notes="Read [the changelog]($changelog) before you upgrade."
