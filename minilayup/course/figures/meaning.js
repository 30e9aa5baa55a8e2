// A lesson says what its figure means in a fold below it, `<details class="meaning">`.

/** Open the fold that follows a figure: its bet is made. */
export function openMeaning(figure) {
  const follows = (fold) => figure.compareDocumentPosition(fold) & Node.DOCUMENT_POSITION_FOLLOWING;
  const fold = [...document.querySelectorAll("details.meaning")].find(follows);
  if (fold) fold.open = true;
}
