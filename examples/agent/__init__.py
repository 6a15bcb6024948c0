"""A purchasing agent, and a web page that shows its output as it arrives.

    taskmq worker examples.agent.tasks:app
    uvicorn examples.agent.web:api

Open http://127.0.0.1:8000 and ask for a lathe. Kill the worker at any time and start it again: the agent continues.
The free plan has the tokens for two purchases a month. A third one waits until you press Upgrade or Top up.
"""
