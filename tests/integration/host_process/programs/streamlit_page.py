"""For Streamlit, which runs this script on a new thread for each view. Each run drops its client."""

import sender
import streamlit

own = streamlit.cache_resource(sender.started)() if sender.IS_NODE else sender.make()
sender.send(own, streamlit.query_params["turn"])
streamlit.text("all sent")
