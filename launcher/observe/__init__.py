"""The views of a run's records: the HTML report, the screen of `holdfast top`, and exports. None affects a job."""
