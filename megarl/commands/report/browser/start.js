// Runs last, when every part of the page is there.

showLinks();
restore();
addEventListener("hashchange", restore);
