// A lesson explains each figure in a collapsed `<details class="meaning">` element below it.

/** Expand the explanation that follows a figure. Call this once the prediction has been submitted. */
export function openMeaning(figure) {
  const follows = (fold) => figure.compareDocumentPosition(fold) & Node.DOCUMENT_POSITION_FOLLOWING;
  const fold = [...document.querySelectorAll("details.meaning")].find(follows);
  if (fold) fold.open = true;
}
