// A lesson explains a figure in a collapsed `<details class="meaning">` element below it.

/**
 * Expand a figure's explanation. Call this once the prediction has been submitted.
 *
 * An explanation belongs to the nearest figure above it. JupyterLab keeps all open notebooks in one document, so the
 * search stays within the figure's notebook.
 */
export function openMeaning(figure) {
  const parts = ".minilayup-living, details.meaning";
  const follows = (part) => figure.compareDocumentPosition(part) === Node.DOCUMENT_POSITION_FOLLOWING;
  const next = [...(figure.closest(".jp-Notebook") ?? document).querySelectorAll(parts)].find(follows);
  if (next?.matches("details.meaning")) next.open = true;
}
