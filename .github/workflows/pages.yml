# Publishes the course website (make site) to GitHub Pages after each push to the default branch. To enable it, choose
# "GitHub Actions" under Settings → Pages. Otherwise the job is skipped.
name: pages
on: [push, workflow_dispatch]

permissions:
  contents: read
  pages: write
  id-token: write # Authenticates the deployment to GitHub Pages.

jobs:
  site:
    if: github.event.repository.has_pages && github.ref_name == github.event.repository.default_branch
    concurrency: pages # In the job, so that a push to another branch cannot cancel a pending deployment.
    runs-on: ubuntu-latest
    environment:
      name: github-pages
      url: ${{ steps.published.outputs.page_url }}
    steps:
      - uses: actions/checkout@v6
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      # Rendering the charts needs PyTorch. The CPU build is much smaller than the CUDA build.
      - run: pip install torch torchvision --index-url https://download.pytorch.org/whl/cpu
      - run: pip install -e ".[lab]"
      # --run executes the notebooks, which takes several minutes, so that the pages include their output.
      - run: minilayup course site site --run --home "$GITHUB_SERVER_URL/$GITHUB_REPOSITORY" --ref "$GITHUB_REF_NAME"
      - uses: actions/configure-pages@v6
      - uses: actions/upload-pages-artifact@v5
        with:
          path: site
      - uses: actions/deploy-pages@v5
        id: published
