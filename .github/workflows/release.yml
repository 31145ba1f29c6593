# Publishes a release when the owner pushes a tag such as v1.12.0, with the repository's own token.
# This workflow has not run yet. See "Make a release" in docs/internals/contributing.md.
name: Release

on:
  push:
    tags: ["v[0-9]*"]

permissions:
  contents: write  # for the release and its files
  packages: write  # for the image

jobs:
  publish:
    name: Build, try and publish
    runs-on: ubuntu-latest
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0  # the earlier releases are checked against the history
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.13"  # zs3.pyz starts fastest on this version, as in the image
      - name: Build the files, and try each server
        run: python tools/dev/release.py --tag="$GITHUB_REF_NAME"
      - name: Build the image, and wait until its server is ready
        run: |
          docker build --file=tools/image/Dockerfile --tag=zs3 \
            --label="org.opencontainers.image.source=$GITHUB_SERVER_URL/$GITHUB_REPOSITORY" .
          docker run --detach --publish=127.0.0.1:9000:9000 zs3 server /data
          curl --fail --retry 30 --retry-delay 1 --retry-all-errors http://127.0.0.1:9000/_zs3/ready
      - name: Publish the image
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          echo "$GH_TOKEN" | docker login ghcr.io --username="$GITHUB_ACTOR" --password-stdin
          for tag in "${GITHUB_REF_NAME#v}" latest; do
            docker tag zs3 "ghcr.io/${GITHUB_REPOSITORY,,}:$tag"
            docker push "ghcr.io/${GITHUB_REPOSITORY,,}:$tag"
          done
      - name: Publish the files
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          changelog=$GITHUB_SERVER_URL/$GITHUB_REPOSITORY/blob/$GITHUB_REF_NAME/CHANGELOG.md
          gh release create "$GITHUB_REF_NAME" dist/* --verify-tag \
            --title="zs3 ${GITHUB_REF_NAME#v}" --notes="Read [the changelog]($changelog) before you upgrade."
